//! Asks the operator before a command stops the cluster's writes. Only a terminal is asked, so scripts proceed.

use std::io::{self, IsTerminal as _, Write as _};

use anyhow::{Context as _, Result, ensure};
use clap::Args;

const QUESTION: &str = "This can stop the cluster's writes. Continue? [y/N] ";

#[derive(Args, Clone, Copy, Debug)]
pub struct ConsentFlag {
    /// Do not ask before a change that stops writes. Without a terminal, the command never asks.
    #[arg(long)]
    yes: bool,
}

impl ConsentFlag {
    /// For a change that must not wait for an answer.
    pub const GIVEN: Self = Self { yes: true };

    /// Asks whether to continue, after the caller has printed its warning.
    ///
    /// # Errors
    /// If the answer is anything but yes.
    pub async fn ask(self) -> Result<()> {
        if self.yes || !io::stdin().is_terminal() || !io::stderr().is_terminal() {
            return Ok(());
        }

        // The runtime keeps the connection and its token alive while the operator thinks.
        let answer = tokio::task::spawn_blocking(read_answer).await?.context("the answer can't be read")?;
        ensure!(matches!(answer.trim().to_ascii_lowercase().as_str(), "y" | "yes"), "canceled");
        Ok(())
    }
}

fn read_answer() -> io::Result<String> {
    io::stderr().write_all(QUESTION.as_bytes())?;
    let mut answer = String::new();
    io::stdin().read_line(&mut answer)?;
    Ok(answer)
}
