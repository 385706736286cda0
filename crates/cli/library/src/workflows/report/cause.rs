//! Describes why one service has failed, and what to do next.

use gantry_model::Name;
use gantry_model::object::{ConditionReason, Rollout, ServiceStatus};
use gantry_model::phase::{Exit, OomCause, Phase, StateReason};

use super::Incident;
use super::excerpt::{Culprit, replica_name};
use super::project::{Member, Project};

/// The exit codes after SIGKILL and SIGTERM, which may be Gantry's own reaction to a failure.
const STOP_CODES: [i32; 2] = [137, 143];

/// One reason for the failure of a command.
#[derive(Debug, Default)]
pub struct Cause {
    /// The services that fail in the same way.
    pub services: Vec<Name>,
    pub text: String,
    /// Whether no container shows the cause, so that the server's explanation may add to it.
    pub is_vague: bool,
    /// The container whose logs matter.
    pub culprit: Option<Culprit>,
    /// Its last log lines, formatted.
    pub excerpt: String,
    /// The services that wait for these.
    pub waiting: Vec<Name>,
    /// If there is a culprit, the last line has the command that shows more about the failure.
    pub help: Vec<String>,
}

impl Cause {
    /// Describes the failure of a service, without the logs.
    pub fn of(project: &Project, incident: &Incident, name: &Name) -> Self {
        let failed = incident.failed.get(name);
        let mut cause = Self {
            services: vec![name.clone()],
            text: failed.map(|failed| failed.reason.clone()).unwrap_or_default(),
            ..Self::default()
        };
        let member = project.members.get(name);
        match member.filter(|member| !member.service.deleting && member.reason() != Some(ConditionReason::Stopped)) {
            Some(member) => cause.examine(
                member,
                failed.map(|failed| failed.revision),
                project.must_complete(name),
            ),
            None => cause
                .help
                .push(format!("see `gantry events -n {}`", incident.namespace)),
        }
        let rollout = member.and_then(|member| member.service.rollout.as_deref());
        if let Some(run) = rollout
            .and_then(Rollout::failed_test)
            .and_then(|run| project.members.get(run))
        {
            cause.blame_test(run);
        }
        if let Some(timeout) = &incident.timeout {
            cause.text = format!("{timeout}: {}", cause.text);
        }
        cause
    }

    /// Shows the logs of a test job instead of those of the revision that has failed it.
    fn blame_test(&mut self, run: &Member) {
        let service = &run.service;
        if let Some(culprit) = Culprit::among(&run.replicas, Some(service), service.revision).filter(Culprit::has_run) {
            self.culprit = Some(culprit);
            self.help
                .push(format!("see `gantry logs {}/{}`", service.namespace, service.name));
        }
    }

    fn examine(&mut self, member: &Member, expected: Option<u32>, must_complete: bool) {
        let service = &member.service;
        let qualified = format!("{}/{}", service.namespace, service.name);
        let status = member.status.as_ref();
        let newest = member.replicas.iter().map(|replica| replica.revision).max();
        let revision = expected.unwrap_or_else(|| match member.failed_update() {
            Some(_) => newest.unwrap_or(service.revision),
            None => service.revision,
        });
        let verdict = status.and_then(|status| status.failure(revision));
        let defect = status.and_then(ServiceStatus::defect);
        let explain = format!("see `gantry explain {qualified}`");
        if let Some(conflict) = defect.filter(|defect| defect.reason == ConditionReason::PortUnpublished) {
            self.text = conflict.message.to_string();
            self.help = vec!["stop that program, or publish another port".to_string(), explain];
            return;
        }
        if let Some(paused) = member
            .replicas
            .iter()
            .find(|replica| replica.is_active() && replica.observed.is_paused())
        {
            self.text = format!("{} is paused", replica_name(paused, Some(service)));
            self.help.push(format!(
                "let it continue with `gantry compose -p {} unpause {}`",
                service.namespace, service.name
            ));
            return;
        }
        if let Some(image) = service
            .next_pull()
            .filter(|_| service.pull.attempts > 0 && !service.pull.failed)
        {
            self.text = format!("failed to pull image {image}: {}", service.pull.error);
            let retry = "check the image name and the connection to its registry; the cluster keeps trying";
            self.help = vec![retry.to_string(), explain];
            return;
        }
        let culprit = Culprit::among(&member.replicas, Some(service), revision);
        // A ready replica of a service that is merely slow is not to blame.
        let has_failed_trial = service.rollout.as_deref().and_then(Rollout::failed_trial).is_some();
        let is_suspect = |culprit: &Culprit| {
            must_complete
                || has_failed_trial
                || culprit.is_failing()
                || !culprit.replica.is_ready()
                || culprit.replica.held
        };
        let culprit = culprit.filter(|culprit| !service.pull.failed && is_suspect(culprit));
        let running = culprit
            .as_ref()
            .filter(|culprit| must_complete && culprit.has_run() && culprit.replica.is_active());
        let symptom = culprit.as_ref().and_then(|culprit| symptom(culprit, member));
        self.is_vague = symptom.is_none() && verdict.is_none();
        self.text = match (verdict, symptom) {
            (Some(verdict), Some(symptom)) if verdict.reason == ConditionReason::CrashLoop => {
                format!("is in a crash loop: {symptom}")
            }
            (Some(verdict), Some(symptom)) if verdict.reason == ConditionReason::ReplicaFailed => symptom,
            // A failed update has stopped its replica, which may have overwritten the exit.
            (Some(verdict), _) => verdict.message.to_string(),
            (None, Some(symptom)) => member.failed_update().unwrap_or(symptom),
            (None, None) => match (running, status) {
                (Some(culprit), _) => format!("{} is still running, and has to complete", culprit.name()),
                (None, Some(status)) if self.text.is_empty() => status.summary.to_string(),
                (None, _) => std::mem::take(&mut self.text),
            },
        };
        self.help.extend(remedy(member, culprit.as_ref()));
        self.culprit = culprit.filter(Culprit::has_run);
        let Some(culprit) = &self.culprit else {
            self.help.push(explain);
            return;
        };
        // The logs of a service would bury the failure under the lines of an older revision.
        let has_others = member.replicas.iter().any(|replica| replica.revision != revision);
        let object = match has_others {
            true => format!("{}/{}", service.namespace, culprit.replica.id),
            false => qualified,
        };
        let option = culprit.container.as_ref().map(|name| format!(" --container {name}"));
        self.help
            .push(format!("see `gantry logs {object}{}`", option.unwrap_or_default()));
    }
}

/// Describes what is wrong with a container, if it shows that.
fn symptom(culprit: &Culprit, member: &Member) -> Option<String> {
    let replica = &culprit.replica;
    let observed = &replica.observed;
    let message = &observed.message;
    let name = culprit.name();
    let mut containers = observed.containers.iter();
    let stays_down =
        containers.any(|container| container.is_stopped && Some(&container.name) == culprit.container.as_ref());
    let again = if replica.is_active() && !stays_down {
        " and is being restarted"
    } else {
        ""
    };
    let defect = member.status.as_ref().and_then(ServiceStatus::defect);
    let is_out_of_memory = defect.is_some_and(|defect| defect.reason == ConditionReason::OutOfMemory);
    let how = match culprit.exit {
        _ if matches!(
            observed.reason,
            Some(StateReason::WrongPort | StateReason::NotListening)
        ) =>
        {
            message.to_string()
        }
        Some(Exit { code, oom_killed, .. }) if oom_killed && code != 0 => {
            format!("was killed for lack of memory{}", oom_remark(culprit, member))
        }
        _ if is_out_of_memory && observed.child_oom_killed_at().is_some() => {
            format!("has lost a process for lack of memory{}", oom_remark(culprit, member))
        }
        _ if observed.is_unhealthy() && observed.pid.is_some() => format!("is unhealthy: {message}"),
        Some(Exit { vanished: true, .. }) => format!("was not found, possibly after a reboot of its node{again}"),
        Some(Exit { code, .. }) if STOP_CODES.contains(&code) && !message.is_empty() => format!("failed: {message}"),
        Some(Exit {
            code: code @ 129..=192, ..
        }) => format!("exited with code {code} (signal {}){again}", code - 128),
        Some(Exit { code, .. }) => format!("exited with code {code}{again}"),
        None if matches!(observed.phase, Phase::Failed | Phase::Rejected) => format!("cannot start: {message}"),
        None => return None,
    };
    Some(format!("{name} {}", how.trim_end_matches(": ")))
}

/// Returns the remark about whose memory ran out.
fn oom_remark(culprit: &Culprit, member: &Member) -> String {
    let cause = culprit.replica.observed.oom_cause();
    if matches!(cause, Some(OomCause::SharedLimit | OomCause::Node)) {
        return OomCause::remark(cause).to_string();
    }
    let mut containers = member.service.spec.template.all();
    let own = containers.find(|container| culprit.container.as_ref().is_none_or(|name| container.name == *name));
    let limit = own.and_then(|container| container.resources.memory_limit);
    limit
        .map(|limit| format!(" (its limit is {limit})"))
        .unwrap_or_default()
}

/// Returns what usually resolves the failure, unless that depends on the logs.
fn remedy(member: &Member, culprit: Option<&Culprit>) -> Option<String> {
    if member.service.pull.failed {
        let text = "check the image name; if it is private, run `gantry login` and apply with --with-registry-auth";
        return Some(text.to_string());
    }
    let service = &member.service;
    if let Some(trial) = service.rollout.as_deref().and_then(Rollout::failed_trial) {
        let qualified = format!("{}/{}", service.namespace, service.name);
        let in_place = match trial.is_in_place {
            true => format!(
                "the new revision keeps its traffic: deploy a fix, or return with `gantry service abort {qualified}` if the old \
                 revision can use the data as it is now; "
            ),
            false => String::new(),
        };
        return Some(format!(
            "{in_place}if you doubt the verdict, repeat the trial with `gantry service resume {qualified}`, \
             or override it with `gantry service promote {qualified}`"
        ));
    }
    let culprit = culprit?;
    let replica = &culprit.replica;
    if replica.observed.is_paused() {
        Some(format!(
            "resume it with `gantry compose -p {} unpause {}`",
            replica.namespace, replica.service_name
        ))
    } else if replica.observed.oom_killed_at().is_some() {
        let remedy = OomCause::remedy(replica.observed.oom_cause());
        Some(format!("{remedy}, or let the program use less"))
    } else if replica.observed.reason == Some(StateReason::WrongPort) {
        Some(
            "let the program listen on 0.0.0.0 and on the container port of the service, or change that port"
                .to_string(),
        )
    } else if replica.is_active() && culprit.exit.is_some_and(|exit| exit.code == 0) {
        Some("run the program in the foreground, or set `restart: on-failure` if it is meant to end".to_string())
    } else if replica.observed.phase == Phase::Completed && !member.service.spec.mode.is_job() {
        Some(
            "run the program in the foreground, or wait for it with `condition: service_completed_successfully`"
                .to_string(),
        )
    } else {
        let why = replica.explanation.as_ref().filter(|_| replica.node.is_none())?;
        (!why.hint.is_empty()).then(|| why.hint.clone())
    }
}
