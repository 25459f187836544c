"""A seeded model test of backups, secondary sites and restores, through packs, rollbacks and promotions."""
