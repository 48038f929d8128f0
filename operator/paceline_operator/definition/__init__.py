"""The CRD, generated from the training spec's models."""
