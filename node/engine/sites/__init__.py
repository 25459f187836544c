"""The role of this site, and the commands that change the role."""
