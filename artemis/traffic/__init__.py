"""Pull-outs, groups, route rules and logical instances."""
