"""The checks by name, and the order in which they run. Each takes the release `objects`, and can run alone."""

from __future__ import annotations

from tests.campaigns.kubernetes import (
    access,
    alerts,
    copies,
    erasure,
    features,
    machines,
    operations,
    outside,
    plone,
    recovery,
    replacement,
    rollouts,
    upgrades,
    zones,
)

#: These checks run first and alone, because they change the whole cluster, measure waits or need both cores.
EXCLUSIVE = {
    "connect": operations.check_connect,
    "stranger": access.check_stranger,
    "dns-cache": operations.check_dns_cache,
    "copied-namespace": copies.check_copied_namespace,
    "plone": plone.check_plone,
    "plone-upgrade": upgrades.check_plone_upgrade,
    "replace-release": replacement.check_replacement,
    "machines": machines.check_machines,
    "shared-machine": machines.check_shared_machine,
    "rollouts": rollouts.check_rollouts,
    "zones": zones.check_zones,
}
#: The lanes then run concurrently. Only the first lane changes `objects`; the others install other releases.
LANES = (
    {
        "scale": operations.check_scale,
        "read-replicas": operations.check_read_replicas,
        "replace-volume": operations.check_replace_volume,
        "drill": operations.check_drill,
        "erasure": erasure.check_erasure,
        "backup": recovery.check_backup,
        "quorum-loss": recovery.check_quorum_loss,
        "resize": operations.check_resize,  # last, because there are no 40Gi volumes for new claims
    },
    {
        "second-site": recovery.check_second_site,
        "databases": features.check_databases,
        "blob-store": features.check_blob_store,
        "backup-volume": recovery.check_backup_volume,
        "reinstall": operations.check_reinstall,
    },
    {
        "restore": recovery.check_restore,
        "reused-values": features.check_reused_values,
        "outside": outside.check_outside,
        "certificate": operations.check_certificate,
        "strategies": rollouts.check_strategies,
    },
    {
        "plaintext": access.check_plaintext,
        "plaintext-single": access.check_single_plaintext_voter,
        "omitted-values": access.check_omitted_values,
        "renewal": access.check_renewal,
        "upgrade": upgrades.check_upgrade,
    },
    {"shared-prometheus": alerts.check_shared_prometheus, "alerts": alerts.check_alerts},
)
CHECKS = EXCLUSIVE | {name: check for lane in LANES for name, check in lane.items()}
#: The checks that need the Plone image with the previous release's client.
WITH_PREVIOUS_PLONE = {"plone-upgrade"}
#: The checks that start from the previous release's manual.
UPGRADES = {"upgrade", *WITH_PREVIOUS_PLONE}
#: The checks that need the Plone image.
WITH_PLONE = {"plone", "replace-release", "machines", *WITH_PREVIOUS_PLONE}
#: The checks that need the image of the previous release.
WITH_PREVIOUS = {"reused-values", "rollouts", "shared-prometheus", "plaintext", "plaintext-single", *UPGRADES}
#: The checks that need the S3 server.
WITH_OBJECT_STORE = (
    {"backup", "databases", "blob-store", "restore", "reused-values", "rollouts", "alerts"} | WITH_PLONE | UPGRADES
)
