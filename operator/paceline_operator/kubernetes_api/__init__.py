"""Calls to the API server and to pods: lists, watches, writes and the Lease."""
