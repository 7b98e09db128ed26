"""The web console of `azimuth serve`."""
