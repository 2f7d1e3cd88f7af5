//! Upgrades: feature levels, and the data of earlier releases. `compat.py` compares the interfaces with a release's.

mod feature_levels;
mod releases;
