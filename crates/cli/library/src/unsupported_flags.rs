//! Docker options that Gantry does not support. They are still parsed, so that users get an explanation and a hint
//! instead of "unexpected argument".

use std::marker::PhantomData;

use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches};
use gantry_model::ApiError;

/// The unsupported options of one command.
pub trait UnsupportedSet: Send + Sync + 'static {
    /// The name, the reason and a hint for each option.
    const OPTIONS: &'static [(&'static str, &'static str, &'static str)];
    /// The options that may be given without a value.
    const FLAGS: &'static [&'static str] = &[];
    /// Values that match Gantry's behaviour and are therefore accepted.
    const ACCEPTED_VALUES: &'static [(&'static str, &'static str)] = &[];
}

/// Records the first unsupported option that was given.
#[derive(Debug, Clone)]
pub struct UnsupportedFlags<T> {
    given: Option<&'static str>,
    marker: PhantomData<fn() -> T>,
}

impl<T> Default for UnsupportedFlags<T> {
    fn default() -> Self {
        Self {
            given: None,
            marker: PhantomData,
        }
    }
}

impl<T: UnsupportedSet> UnsupportedFlags<T> {
    /// Rejects any unsupported option that was given.
    ///
    /// # Errors
    /// The error names the option and the reason.
    pub fn check(&self) -> Result<(), ApiError> {
        let given = T::OPTIONS.iter().find(|(name, ..)| Some(*name) == self.given);
        given.map_or(Ok(()), |(name, reason, hint)| {
            Err(ApiError::invalid(format!("--{name}"), *reason).hint(*hint))
        })
    }
}

impl<T: UnsupportedSet> FromArgMatches for UnsupportedFlags<T> {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let is_accepted = |name: &str, value: &String| T::ACCEPTED_VALUES.contains(&(name, value.as_str()));
        let is_given = |name: &str| {
            let mut values = matches.get_many::<String>(name).into_iter().flatten();
            values.any(|value| !is_accepted(name, value))
        };
        let given = T::OPTIONS.iter().find(|(name, ..)| is_given(name));
        Ok(Self {
            given: given.map(|(name, ..)| *name),
            marker: PhantomData,
        })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

impl<T: UnsupportedSet> Args for UnsupportedFlags<T> {
    fn augment_args(command: Command) -> Command {
        let hidden = |name: &'static str| {
            let option = Arg::new(name).long(name).hide(true).action(ArgAction::Append);
            if T::FLAGS.contains(&name) {
                return option
                    .num_args(0..=1)
                    .require_equals(true)
                    .default_missing_value("true");
            }
            option.num_args(1)
        };
        T::OPTIONS
            .iter()
            .fold(command, |command, (name, ..)| command.arg(hidden(name)))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}
