"""What the state machine passes on to the history, which each member stores outside the replicated state."""
