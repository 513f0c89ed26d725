"""The cluster as a whole: the addresses of its members, its settings, the upgrade hold, and backups."""
