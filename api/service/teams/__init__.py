"""Teams: their definitions, what they use of their shares, and who may see them."""
