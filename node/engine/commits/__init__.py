"""Validates and applies commits, including those that span several log entries or databases."""
