"""Sessions, locks and primaries, and the waiting that keys share with them."""
