"""The control plane: worker records, the loss policy, the store, snapshots, messages and the worker's client."""
