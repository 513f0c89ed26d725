"""The chart and the sync against a real control plane. A package, so that it stops when these tests are done."""
