"""The services that no instance serves: losses, interruptions, and their dismissals."""
