"""What is registered, taking it out of traffic, what happened to it, and why something is not there."""
