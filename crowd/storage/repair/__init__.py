"""Detection and repair of corrupt data, online from peers or offline."""
