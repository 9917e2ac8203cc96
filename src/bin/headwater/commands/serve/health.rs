//! Watches the running broker for conditions that raise no alert, and reports when they begin and end.

use headwater::{Broker, NotReadyReason};

use crate::commands::serve::systemd::ServiceManager;
use crate::exit::{escape_control_chars, print_stderr};

/// What was last reported about the broker.
pub(super) struct Health {
    /// The status of a broker without problems.
    serving: String,
    status: String,
    is_disk_full: bool,
    cluster_failure: Option<String>,
    is_refusing: bool,
    is_lost: bool,
}

impl Health {
    pub(super) fn new(serving: String) -> Self {
        Self {
            status: serving.clone(),
            serving,
            is_disk_full: false,
            cluster_failure: None,
            is_refusing: false,
            is_lost: false,
        }
    }

    pub(super) fn status(&self) -> &str {
        &self.status
    }

    /// Prints the changes since the last call, and updates the status that the service manager shows.
    pub(super) fn check(&mut self, broker: &Broker, manager: &ServiceManager) {
        let cluster = broker.cluster().ok().map(|cluster| cluster.status());
        let mut problems = broker.readiness_problems().unwrap_or_default();
        problems.retain(|problem| !matches!(problem, NotReadyReason::Opening(_)));

        let is_disk_full = problems.iter().any(|problem| matches!(problem, NotReadyReason::DiskFull { .. }))
            || cluster.as_ref().is_some_and(|status| status.is_short_of_space);
        match (self.is_disk_full, is_disk_full) {
            (false, true) => print_stderr(
                "the disk is full, so writes are rejected; free some space, delete topics or records, or check \
                 --disk-budget and --min-free-bytes",
            ),
            (true, false) => print_stderr("the disk has space again, and writes are accepted"),
            _ => {}
        }
        self.is_disk_full = is_disk_full;

        let refusal = problems.iter().find(|problem| matches!(problem, NotReadyReason::Refused { .. }));
        let loss = problems.iter().find(|problem| is_loss(problem));
        for (fault, is_reported) in [(refusal, &mut self.is_refusing), (loss, &mut self.is_lost)] {
            if let Some(fault) = fault.filter(|_| !*is_reported) {
                print_stderr(format_args!("not ready, because {}", escape_control_chars(&fault.to_string())));
            }
            *is_reported = fault.is_some();
        }

        let failure = cluster.and_then(|status| status.failure);
        if let Some(failure) = failure.as_ref().filter(|_| failure != self.cluster_failure) {
            let failure = escape_control_chars(failure);
            print_stderr(format_args!("this node is not participating in the cluster: {failure}"));
        }
        self.cluster_failure = failure;

        let status = match self.cluster_failure.clone().or_else(|| problems.first().map(ToString::to_string)) {
            Some(problem) => format!("{}, but {problem}", self.serving),
            None => self.serving.clone(),
        };
        if status != self.status {
            manager.status(&status);
            self.status = status;
        }
    }
}

/// Returns whether `problem` means that the data directory no longer belongs to this broker.
pub(super) fn is_loss(problem: &NotReadyReason) -> bool {
    matches!(problem, NotReadyReason::DirectoryLost | NotReadyReason::TakenOver)
}
