"""Overload control: what a process measures, the order of its work, its hard limits, and when it is overloaded."""
