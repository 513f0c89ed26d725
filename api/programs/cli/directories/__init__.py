"""The directory of a cluster that ``artemis tls init`` creates, and the directories of its members."""
