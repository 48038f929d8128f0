"""The programs that clients and stored manifests start by name in a trainer image of any release.

These names must not change. The code is in `paceline.launch`.
"""
