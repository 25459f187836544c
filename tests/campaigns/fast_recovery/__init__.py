"""Runs the steps of "Recover a large site quickly" as the manual prints them."""
