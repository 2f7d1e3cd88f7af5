//! Tries endpoints side by side, so that one that is paused or cut off delays a command only a little.

use std::time::Duration;

use anyhow::{Result, anyhow};
use futures::stream::{FuturesUnordered, StreamExt as _};
use tokio::time::sleep;

/// The head start of each endpoint over the next. So the first one is used while it serves.
const HEAD_START: Duration = Duration::from_millis(200);
/// How long a better answer is awaited after the first one.
const GRACE: Duration = Duration::from_millis(1_500);
/// The same for endpoints that an answer names. They start then, and may need two seconds for a member that is cut off.
const NAMED_GRACE: Duration = Duration::from_millis(2_500);

/// The answer of an endpoint.
pub trait Candidate {
    /// Whether no other endpoint can be better.
    fn is_good(&self) -> bool;

    /// Further endpoints to try, if it is not good.
    fn others(&self) -> Vec<String> {
        Vec::new()
    }
}

pub struct Finish<T> {
    /// The good answer alone, or else all, in the order of the endpoints.
    pub answers: Vec<T>,
    pub failures: Vec<String>,
}

impl<T> Finish<T> {
    /// The first answer, or the failure of every endpoint in one line.
    pub fn first(self) -> Result<T> {
        self.answers.into_iter().next().ok_or_else(|| anyhow!("{}", self.failures.join("; ")))
    }
}

/// Returns at the first good answer. `attempt` must end by itself.
pub async fn race<T: Candidate>(endpoints: &[String], attempt: impl AsyncFn(&str) -> Result<T>) -> Finish<T> {
    let mut urls = endpoints.to_vec();
    let mut outcomes = Vec::new();
    let mut running = FuturesUnordered::new();
    let begin = async |number: usize, url: String| (number, attempt(&url).await);
    let mut grace = None;
    loop {
        for url in urls.iter().skip(outcomes.len()).take(if grace.is_some() { usize::MAX } else { 1 }) {
            running.push(begin(outcomes.len(), url.clone()));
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
    let mut failures: Vec<_> =
        outcomes.iter().filter_map(|outcome| Some(format!("{:#}", outcome.as_ref().err()?))).collect();
    failures.dedup();
    Finish { answers: outcomes.into_iter().flatten().collect(), failures }
}
