//! Objects of a single engine: containers, images, volumes, networks and system information.
