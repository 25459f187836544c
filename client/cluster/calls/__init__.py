"""Operations that are built on a `Cluster`: blob transfers, joint commits and administration."""
