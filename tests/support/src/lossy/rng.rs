//! Seeded random decisions about which unsynced data survives a power loss.

/// How much of the unsynced data survives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Survival {
    /// No unsynced data survives, as on a disk that writes as late as possible.
    Nothing,
    /// All data survives, as on a disk that writes immediately.
    All,
    /// This percentage of the block writes survives.
    Percent(u64),
}

/// A seeded random generator for the effects of a power loss.
#[derive(Clone, Debug)]
pub struct LossRng {
    state: u64,
    survival: Survival,
}

impl LossRng {
    /// Creates a generator that derives all decisions from `seed`, including the survival rate.
    pub fn new(seed: u64) -> Self {
        let mut rng = Self::with_survival(seed, Survival::Nothing);
        rng.survival = match rng.below(8) {
            0 | 1 => Survival::Nothing,
            2 => Survival::All,
            3 => Survival::Percent(5),
            4 => Survival::Percent(95),
            _ => Survival::Percent(50),
        };
        rng
    }

    /// Creates a generator with a given survival rate.
    pub fn with_survival(seed: u64, survival: Survival) -> Self {
        let state = seed.wrapping_mul(0x9E37_79B9_7F4A_7C15) ^ 0x5DEE_CE66_D1CE_4E5B;
        let mut rng = Self {
            state: state | 1,
            survival,
        };
        // Discard the first values, which are similar for similar seeds.
        for _ in 0..8 {
            rng.next();
        }
        rng
    }

    /// Returns the survival rate.
    pub fn survival(&self) -> Survival {
        self.survival
    }

    fn next(&mut self) -> u64 {
        self.state ^= self.state << 13;
        self.state ^= self.state >> 7;
        self.state ^= self.state << 17;
        self.state.wrapping_mul(0x2545_F491_4F6C_DD1D) >> 16
    }

    /// Returns a number below `limit`, or 0 if `limit` is 0.
    pub fn below(&mut self, limit: u64) -> u64 {
        self.next().checked_rem(limit).unwrap_or(0)
    }

    /// Returns `true` or `false` with equal probability.
    pub fn coin(&mut self) -> bool {
        self.below(2) == 1
    }

    /// Decides whether one write to a block survives.
    pub fn survives(&mut self) -> bool {
        match self.survival {
            Survival::Nothing => false,
            Survival::All => true,
            Survival::Percent(percent) => self.below(100) < percent,
        }
    }

    /// Decides whether a surviving write is torn.
    pub fn torn(&mut self) -> bool {
        self.survival != Survival::All && self.below(4) == 0
    }

    /// Decides how many of `count` changes survive, given that they become durable in order.
    pub fn prefix(&mut self, count: usize) -> usize {
        match self.survival {
            Survival::Nothing => 0,
            Survival::All => count,
            Survival::Percent(_) => usize::try_from(self.below(count as u64 + 1)).unwrap_or(count),
        }
    }
}
