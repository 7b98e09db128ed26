"""`azimuth chaos --operations`: runs the real commands as processes while faults are injected."""
