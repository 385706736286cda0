//! Finds the commands that a message recommends, so that a test runs what a user would copy.

use crate::{Cluster, CommandOutput, until};

/// Returns the arguments of the first `gantry` command that `text` quotes after `finding` and that contains `part`.
#[must_use]
pub fn find_remedy(text: &str, finding: &str, part: &str) -> Option<String> {
    let (_, rest) = text.split_once(finding)?;
    rest.split("`gantry ").skip(1).find_map(|command| {
        let (arguments, _) = command.split_once('`')?;
        arguments.contains(part).then(|| arguments.to_string())
    })
}

impl Cluster {
    /// Runs `gantry` with the words of `line`.
    #[must_use]
    pub fn run_line(&self, line: &str) -> CommandOutput {
        self.gantry(&line.split(' ').collect::<Vec<_>>())
    }

    /// Repeats `line` until it prints `finding` with a remedy, and returns that as [`find_remedy`] does.
    #[must_use]
    pub fn until_remedy(&self, line: &str, finding: &str, part: &str) -> String {
        until(&format!("`{line}` reports {finding:?}, with a remedy {part:?}"), || {
            let output = self.run_line(line);
            let text = output.out + &output.err;
            find_remedy(&text, finding, part).ok_or(text)
        })
    }

    /// Waits until `explain` shows the service without `finding`.
    pub fn until_explain_lacks(&self, service: &str, finding: &str) {
        until(&format!("`explain` no longer reports {finding:?}"), || {
            let output = self.gantry(&["explain", service]);
            let is_resolved = output.code == 0 && !output.out.contains(finding);
            is_resolved.then_some(()).ok_or_else(|| format!("{output:?}"))
        });
    }

    /// Waits until `doctor` has checked the volumes, and has no finding about them, except that their manifests ask for no copy.
    pub fn until_volumes_are_healthy(&self) {
        until("`doctor` has no finding about volumes", || {
            let report = self.gantry(&["doctor"]).out;
            let mut lines = report.lines();
            let check = lines.find(|line| line.split_whitespace().nth(1) == Some("volumes"));
            let details = lines.take_while(|line| line.starts_with(' '));
            let mut findings = details.filter(|line| line.trim_start().starts_with("- "));
            let is_healthy = check.is_some_and(|line| !line.starts_with("unknown"))
                && findings.all(|line| line.contains("has no backup or standby copy"));
            is_healthy.then_some(()).ok_or(report)
        });
    }
}
