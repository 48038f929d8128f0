"""The metric levels, colours and wording that all views of a training share."""
