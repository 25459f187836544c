"""Threads of one process that transfer money during faults."""
