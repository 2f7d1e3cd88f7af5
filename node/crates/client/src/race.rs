//! Tries endpoints side by side, so that one that is paused or cut off delays a command only a little.

use std::time::Duration;

use anyhow::{Result, anyhow};
use futures::stream::{FuturesUnordered, StreamExt as _};
use tokio::time::sleep;

/// The head start of each endpoint over the next. So the first one is used while it serves.
const HEAD_START: Duration = Duration::from_millis(200);
/// How long a better answer is awaited after the first one.
const GRACE: Duration = Duration::from_millis(1_500);
/// How long a better answer is awaited if the first one names further endpoints. Those start only then, and may need
/// two seconds for a member that is cut off.
const NAMED_GRACE: Duration = Duration::from_millis(2_500);

/// The answer of an endpoint.
pub trait Candidate {
    /// Returns true if no other endpoint can be better.
    fn is_good(&self) -> bool;

    /// Returns further endpoints to try if this answer is not good.
    fn others(&self) -> Vec<String> {
        Vec::new()
    }
}

pub struct Finish<T> {
    /// The good answer alone, or else all, in the order of the endpoints.
    pub answers: Vec<T>,
    /// The errors of the other endpoints. Neighbours with the same text count once.
    pub failures: Vec<anyhow::Error>,
}

impl<T> Finish<T> {
    /// Returns the first answer. Without any, the error has the failure of every endpoint in one line.
    pub fn first(self) -> Result<T> {
        if let Some(answer) = self.answers.into_iter().next() {
            return Ok(answer);
        }
        let texts: Vec<String> = self.failures.iter().map(|failure| format!("{failure:#}")).collect();
        Err(anyhow!("{}", texts.join("; ")))
    }
}

/// Calls `attempt` for the endpoints, each a little later than the one before. Returns at the first good answer, when
/// all attempts have ended, or a grace period after the first answer. `attempt` must have its own timeout.
pub async fn race<T: Candidate>(endpoints: &[String], attempt: impl AsyncFn(&str) -> Result<T>) -> Finish<T> {
    let mut urls = endpoints.to_vec();
    let mut outcomes = Vec::new();
    let mut running = FuturesUnordered::new();
    let begin = async |number: usize, url: String| (number, attempt(&url).await);
    let mut grace = None;
    loop {
        // During the grace period, no time is left for head starts.
        let start_count = if grace.is_some() { usize::MAX } else { 1 };
        for url in urls.iter().skip(outcomes.len()).take(start_count) {
            running.push(begin(outcomes.len(), url.clone()));
            // This outcome stays if the race ends before the attempt does.
            outcomes.push(Err(anyhow!("{url} did not answer in time")));
        }
        let (number, outcome) = tokio::select! {
            biased;
            ended = running.next() => match ended {
                Some(ended) => ended,
                None => break,
            },
            () = sleep(HEAD_START), if outcomes.len() < urls.len() => continue,
            Some(()) = futures::future::OptionFuture::from(grace.as_mut()) => break,
        };
        match &outcome {
            Ok(answer) if answer.is_good() => return Finish { answers: Vec::from_iter(outcome), failures: Vec::new() },
            Ok(answer) if grace.is_none() => {
                urls.extend(answer.others().into_iter().filter(|url| !endpoints.contains(url)));
                grace = Some(Box::pin(sleep(if urls.len() > outcomes.len() { NAMED_GRACE } else { GRACE })));
            }
            Ok(_) | Err(_) => {}
        }
        outcomes[number] = outcome;
    }

    let mut answers = Vec::new();
    let mut failures: Vec<anyhow::Error> = Vec::new();
    for outcome in outcomes {
        match outcome {
            Ok(answer) => answers.push(answer),
            Err(failure) => failures.push(failure),
        }
    }
    failures.dedup_by_key(|failure| format!("{failure:#}"));
    Finish { answers, failures }
}
