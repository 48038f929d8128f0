"""Drop-in classes for Hugging Face Trainer, Accelerate and Lightning. Each module imports its framework."""
