"""The sections of the resource that `paceline_core.spec` combines, and the validation of a manifest."""
