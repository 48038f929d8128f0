"""The private APIs of Trainer and Lightning that the integrations need."""
