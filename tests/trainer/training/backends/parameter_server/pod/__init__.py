"""Tests of `reduceInPod`."""
