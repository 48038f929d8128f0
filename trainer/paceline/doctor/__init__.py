"""The training script of `paceline doctor`. Manifests start it by name, so `paceline.doctor.worker` must not move."""
