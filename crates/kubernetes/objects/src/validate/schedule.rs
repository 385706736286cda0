//! The syntax of the schedule and the time zone of a CronJob.

use super::field::Field;
use crate::Json;
use crate::syntax::is_go_duration;

/// The five fields: least and greatest value, and the names of the values from the least one on.
const FIELDS: [(u32, u32, &str); 5] = [
    (0, 59, ""),
    (0, 23, ""),
    (1, 31, ""),
    (1, 12, "jan feb mar apr may jun jul aug sep oct nov dec"),
    (0, 6, "sun mon tue wed thu fri sat"),
];

pub(super) fn check(spec: &Field<'_>) {
    let schedule = spec.get("schedule");
    let zone = spec.get("timeZone");
    match schedule.text("") {
        "" => schedule.required(""),
        text if text.contains("TZ") => schedule.invalid("cannot use TZ or CRON_TZ in schedule, use timeZone field instead"),
        text => schedule.invalid_if(
            !is_schedule(text),
            "must be minute (0-59), hour (0-23), day (1-31), month (1-12) and weekday (0-6), or a descriptor such as @daily",
        ),
    }
    if let Some(name) = zone.as_str() {
        // Whether the zone exists is checked when the object is translated, which has the time zone database.
        let is_part =
            |part: &str| part.starts_with(|first: char| first.is_ascii_uppercase()) && !part.contains([':', ' ']);
        zone.invalid_if(
            name == "Local" || !name.split('/').all(is_part),
            "must be the name of an IANA time zone",
        );
    }
}

fn is_schedule(text: &str) -> bool {
    if let Some(duration) = text.strip_prefix("@every ") {
        return is_go_duration(duration);
    }
    let fields: Vec<&str> = text.split_whitespace().collect();
    let is_field = |(text, field): (&&str, _)| {
        text.split(',')
            .filter(|part| !part.is_empty())
            .all(|part| is_range(part, field))
    };
    matches!(
        text,
        "@yearly" | "@annually" | "@monthly" | "@weekly" | "@daily" | "@midnight" | "@hourly"
    ) || (fields.len() == 5 && fields.iter().zip(FIELDS).all(is_field))
}

fn is_range(text: &str, (min, max, names): (u32, u32, &str)) -> bool {
    let value = |text: &str| {
        let named = (min..)
            .zip(names.split_whitespace())
            .find(|(_, name)| name.eq_ignore_ascii_case(text));
        let number = named.map(|(number, _)| number).or_else(|| text.parse().ok());
        number.filter(|number| (min..=max).contains(number))
    };
    let (range, step) = text.split_once('/').unwrap_or((text, "1"));
    let (first, last) = range.split_once('-').unwrap_or((range, range));
    let is_valid =
        matches!(first, "*" | "?") || value(first).zip(value(last)).is_some_and(|(first, last)| first <= last);
    is_valid && step.parse::<u32>().is_ok_and(|step| step > 0)
}
