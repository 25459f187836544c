"""Renders the Helm chart, and runs its pods without Kubernetes."""
