"""The syntax of the settings that nodes and commands share."""
