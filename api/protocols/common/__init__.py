"""Code shared by the protocols of other systems."""
