//! The steps of `--recover-alone`: print the plan, wait for missing survivors, and recover.

use std::time::{Duration, Instant};

use headwater::{Broker, Error, NodeBuilder, RecoveryPlan};

use crate::exit::{Failure, escape_control_chars, print_stderr};

/// How long the recovery waits for survivors whose records it would otherwise lose.
const SURVIVOR_WAIT: Duration = Duration::from_secs(15);
/// The part of that wait after which a termination signal is noticed.
const WAIT_STEP: Duration = Duration::from_secs(2);

/// Recovers the node. It gives up only partitions that it has printed before, and that a signal could still have saved.
pub(crate) fn recover(
    node: NodeBuilder,
    explain: fn(Error) -> Failure,
    is_stop_requested: fn() -> bool,
) -> Result<Broker, Failure> {
    let make_plan = || node.plan_recovery(Duration::ZERO).map_err(explain);
    let mut plan = make_plan()?;
    print_stderr(describe(&plan));
    if !plan.lost().is_empty() {
        print_stderr(format_args!(
            "waiting {SURVIVOR_WAIT:?} for other survivors; start them with their usual options, or press Ctrl-C to \
             change nothing"
        ));
        let (first, since) = (plan.clone(), Instant::now());
        // While survivors are still starting, the next one may have a better replica.
        let can_improve = |plan: &RecoveryPlan| !plan.lost().is_empty() || !plan.uncertain().is_empty();
        while can_improve(&plan) && since.elapsed() < SURVIVOR_WAIT && !is_stop_requested() {
            std::thread::sleep(WAIT_STEP);
            plan = make_plan()?;
        }
        if plan != first {
            print_stderr(describe(&plan));
        }
    }
    if is_stop_requested() {
        return Err(Failure::interrupted());
    }
    node.recover(&plan).map_err(explain)
}

/// Returns the text of a plan, which is safe to print on a terminal.
pub(crate) fn describe(plan: &RecoveryPlan) -> String {
    Vec::from_iter(plan.to_string().lines().map(escape_control_chars)).join("\n")
}
