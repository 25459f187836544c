"""A campaign that types the manual's commands into machines with systemd."""
