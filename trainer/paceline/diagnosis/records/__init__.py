"""What a worker reports about itself. The probe writes these types, and the analysis reads them."""
