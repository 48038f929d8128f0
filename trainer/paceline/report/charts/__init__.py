"""Line and bar charts as SVG, with downsampling and rounded axes, and without JavaScript."""
