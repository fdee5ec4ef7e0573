//! Hash maps for code whose behaviour depends on their iteration order.
//!
//! They use random hash keys, like the maps of `std`, except in a simulation, where the order must be reproducible.

#[cfg(not(feature = "simulation"))]
pub use {foldhash::fast::RandomState as FastState, std::hash::RandomState};

/// A hash map whose iteration order is reproducible in a simulation. Create it with `default`.
pub type HashMap<K, V, S = RandomState> = std::collections::HashMap<K, V, S>;

#[cfg(feature = "simulation")]
pub use simulated::{FastState, RandomState};

#[cfg(feature = "simulation")]
mod simulated {
    use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

    /// The default hasher, SipHash, with fixed keys in a simulation and random keys elsewhere.
    pub type RandomState = Keys<std::hash::RandomState, BuildHasherDefault<DefaultHasher>>;
    /// A hasher that is faster than SipHash, but less resistant to keys that an attacker chooses to collide.
    pub type FastState = Keys<foldhash::fast::RandomState, foldhash::fast::FixedState>;

    /// A hasher builder that uses `F` (fixed keys) in a simulation, and `R` (random keys) elsewhere.
    #[derive(Clone, Debug)]
    pub enum Keys<R, F> {
        Random(R),
        Fixed(F),
    }

    impl<R: Default, F: Default> Default for Keys<R, F> {
        fn default() -> Self {
            if crate::simulation::is_running() { Self::Fixed(F::default()) } else { Self::Random(R::default()) }
        }
    }

    impl<R: BuildHasher, F: BuildHasher<Hasher = R::Hasher>> BuildHasher for Keys<R, F> {
        type Hasher = R::Hasher;

        #[inline]
        fn build_hasher(&self) -> R::Hasher {
            match self {
                Self::Random(state) => state.build_hasher(),
                Self::Fixed(state) => state.build_hasher(),
            }
        }
    }
}
