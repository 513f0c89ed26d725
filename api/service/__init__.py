"""The registry's operations on domain values, shared by every protocol."""
