"""Paceline's operator: creates the pods of each DistributedTraining and reports its status."""
