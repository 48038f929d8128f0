"""The records that a worker reports. The probe writes these types, and the analysis reads them."""
