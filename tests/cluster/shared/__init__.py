"""Tests that share one cluster, so they use the fixture ``service`` for names, and assume nothing about other data.

A package, so that the cluster stops when these tests are done.
"""
