//! The metrics of the backups and standby copies of volumes.

use gantry_doctor::VolumeProblem;
use gantry_model::Timestamp;
use gantry_state::State;
use gantry_telemetry::{Scrape, Visibility, seconds};

use crate::agents::volume_backups;

/// Adds the series of the volumes that the caller may read.
pub fn describe(scrape: &mut Scrape, state: &State, visibility: &Visibility, now: Timestamp) {
    let mut volumes = volume_backups::protected(state, now);
    volumes.retain(|(record, _)| visibility.includes(record.user.namespace.as_str()));
    if *visibility == Visibility::Cluster {
        let rows =
            scrape.rows(VolumeProblem::ALL.map(|finding| (vec![("problem", finding.as_str().to_string())], finding)));
        let help = "Volumes whose backups or standby copy have a problem";
        scrape.gauges("volumes_at_risk", help, &rows, |wanted| {
            let problems = volumes.iter().flat_map(|(_, volume)| VolumeProblem::of(volume, now));
            Some(problems.filter(|entry| entry == wanted).count() as f64)
        });
    }

    let rows = scrape.rows(volumes.iter().map(|(record, protection)| {
        let namespace = record.user.namespace.to_string();
        (
            vec![("namespace", namespace), ("volume", record.key.clone())],
            protection,
        )
    }));
    let help = "When the last successful backup of a volume was taken; 0 if there was none";
    scrape.gauges("volume_backup_last_success_timestamp_seconds", help, &rows, |volume| {
        let at = Timestamp(volume.backed_up_at_ms.unwrap_or_default());
        volume.has_backup_policy.then(|| seconds(at))
    });
    scrape.gauges(
        "volume_backup_failed",
        "Whether the last backup of a volume failed",
        &rows,
        |volume| {
            volume
                .has_backup_policy
                .then(|| f64::from(volume.backup_failed_at_ms.is_some()))
        },
    );
    scrape.gauges(
        "volume_backup_overdue",
        "Whether a scheduled backup of a volume is overdue",
        &rows,
        |volume| volume.has_backup_policy.then(|| f64::from(volume.is_backup_overdue)),
    );
    scrape.gauges(
        "volume_standby_age_seconds",
        "The age of the standby copy of a volume",
        &rows,
        |volume| Some(now.since(Timestamp(volume.standby_taken_at_ms?)).to_std().as_secs_f64()),
    );
}
