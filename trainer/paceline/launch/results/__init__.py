"""Upload the files that a script writes in a pod, restore them after a restart, and list them for the client.

`result_files.py` describes the stored form, and `pod_results.py` is what a pod's supervisor calls.
"""
