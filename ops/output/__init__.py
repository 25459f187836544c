"""What commands print: terminal output, progress bars and errors."""
