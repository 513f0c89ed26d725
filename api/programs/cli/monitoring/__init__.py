"""The alert rules and the dashboard, and the command that prints them. ``configs/`` has links to the files."""
