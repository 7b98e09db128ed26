"""Tests of search across shards. The tests with real nodes are in tests/e2e/test_search*.py."""
