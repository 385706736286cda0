//! The loop of a wait: checks a subject whenever it may have changed, until there is a result or the timeout expires.

use std::time::Duration;

use gantry_model::{ApiError, DurationMs, ErrorCode};

/// Delay before the next attempt while no server is available.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Maximum time for [`Subject::probe`]. It lets the client try other servers, and wait for an election.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);

/// What a command waits for. The timeout can cancel any method, after which the subject must still have its last known state.
pub trait Subject {
    /// Compares the state with the goal, and shows the progress.
    async fn check(&mut self) -> Result<Verdict, ApiError>;

    /// Returns when another check may have another result.
    async fn changed(&mut self) -> Result<(), ApiError>;

    /// Sends a request, to find out whether a server still responds.
    async fn probe(&self) -> Result<(), ApiError>;
}

/// The result of one check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// The state has not been received.
    Unknown,
    /// The goal can still be reached.
    Pending,
    /// The goal has been reached.
    Reached,
    /// The goal will not be reached.
    Failed,
}

/// How a wait has ended. The subject has the details.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum End {
    /// The goal has been reached.
    Reached,
    /// The goal will not be reached.
    Failed,
    /// The subject was still pending when the timeout expired.
    TimedOut,
}

/// Waits for a subject. Servers may be unavailable for as long as the timeout allows.
///
/// # Errors
/// Fails if a request is refused, or if the timeout expires before any state has been received or during an outage. A wait without
/// a timeout also fails once the client has given up reconnecting, since nothing else would end it.
pub async fn run(subject: &mut impl Subject, timeout: Option<DurationMs>) -> Result<End, ApiError> {
    let mut engine = Engine::default();
    let Some(timeout) = timeout else {
        return engine.follow(subject).await;
    };
    match tokio::time::timeout(timeout.to_std(), engine.follow_with_retries(subject)).await {
        Ok(result) => result,
        Err(_) if engine.has_state => confirm_timeout(&*subject, timeout).await,
        Err(_) => Err(engine.no_state_error(timeout)),
    }
}

/// Fails if the last state may be outdated. A watch reconnects silently, so only a new request reveals an outage.
async fn confirm_timeout(subject: &impl Subject, timeout: DurationMs) -> Result<End, ApiError> {
    let cause = match tokio::time::timeout(PROBE_TIMEOUT, subject.probe()).await {
        Ok(Err(error)) if is_outage(&error) => format!("{}: {}", error.object, error.reason),
        Ok(_) => return Ok(End::TimedOut),
        Err(_) => "no server responds".to_string(),
    };
    let reason = format!("the connection was lost, so the result is unknown after {timeout}: {cause}");
    Err(ApiError::new(ErrorCode::Timeout, "cluster", reason).hint("check that the servers are running and reachable"))
}

fn is_outage(error: &ApiError) -> bool {
    matches!(error.code, ErrorCode::Unavailable | ErrorCode::Timeout)
}

#[derive(Default)]
struct Engine {
    /// Whether the subject can explain a timeout.
    has_state: bool,
    /// The last error that was retried.
    outage: Option<ApiError>,
}

impl Engine {
    async fn follow_with_retries(&mut self, subject: &mut impl Subject) -> Result<End, ApiError> {
        loop {
            match self.follow(subject).await {
                Err(error) if is_outage(&error) => {
                    self.outage = Some(error);
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                result => return result,
            }
        }
    }

    async fn follow(&mut self, subject: &mut impl Subject) -> Result<End, ApiError> {
        loop {
            match subject.check().await? {
                Verdict::Unknown => {}
                Verdict::Pending => self.has_state = true,
                Verdict::Reached => return Ok(End::Reached),
                Verdict::Failed => return Ok(End::Failed),
            }
            subject.changed().await?;
        }
    }

    fn no_state_error(&self, timeout: DurationMs) -> ApiError {
        let reason = match &self.outage {
            Some(error) => format!("sent no status within {timeout}: {}", error.reason),
            None => format!("sent no status within {timeout}"),
        };
        ApiError::new(ErrorCode::Timeout, "cluster", reason)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The results of successive checks. Nothing changes after the last.
    struct Script(std::vec::IntoIter<Result<Verdict, ApiError>>);

    impl Subject for Script {
        async fn check(&mut self) -> Result<Verdict, ApiError> {
            self.0.next().unwrap_or(Ok(Verdict::Unknown))
        }

        async fn changed(&mut self) -> Result<(), ApiError> {
            std::future::pending().await
        }

        async fn probe(&self) -> Result<(), ApiError> {
            match self.0.as_slice() {
                [Err(error), ..] => Err(error.clone()),
                _ => Ok(()),
            }
        }
    }

    fn outage_then(verdict: Verdict) -> Script {
        Script(vec![Err(ApiError::unavailable("cluster", "no leader")), Ok(verdict)].into_iter())
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_wait_with_a_timeout_outlasts_an_outage() {
        for (verdict, end) in [
            (Verdict::Reached, End::Reached),
            (Verdict::Failed, End::Failed),
            (Verdict::Pending, End::TimedOut),
        ] {
            assert_eq!(
                run(&mut outage_then(verdict), Some(DurationMs::secs(5))).await.unwrap(),
                end
            );
            let error = run(&mut outage_then(verdict), None).await.unwrap_err();
            assert_eq!(error.code, ErrorCode::Unavailable);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn timeout_before_the_first_state_reports_the_outage() {
        let mut subject = outage_then(Verdict::Unknown);
        let error = run(&mut subject, Some(DurationMs::secs(5))).await.unwrap_err();
        assert_eq!(error.code, ErrorCode::Timeout);
        assert!(error.reason.ends_with("within 5s: no leader"), "{error:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn timeout_during_an_outage_reports_it_instead_of_the_last_state() {
        let outage = ApiError::unavailable("server alpha", "connection refused");
        let mut subject = Script(vec![Ok(Verdict::Pending), Err(outage)].into_iter());
        let error = run(&mut subject, Some(DurationMs::secs(5))).await.unwrap_err();
        assert!(
            error.reason.ends_with("after 5s: server alpha: connection refused"),
            "{error:?}"
        );
    }
}
