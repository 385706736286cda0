//! Macros that implement [`Convert`](super::Convert).

/// Converts a struct to and from a message.
///
/// ```text
/// message! { HealthCheck => api::HealthCheck {
///     test,                                   // the same name on both sides
///     timeout as timeout_ms,                  // another name in the message
///     retries = 3,                            // `optional` in the message, with this default
/// } except { digest: Digest::default() } }    // never encoded, and decoded as this value
/// ```
macro_rules! message {
    ($model:ty => $message:ty { $($field:ident $(as $wire:ident)? $(= $default:expr)?),* $(,)? }
        $(except { $($skipped:ident: $value:expr),* $(,)? })?) => {
        message!(@named $model, $message, { $([$($wire)? $field] $field ($($default)?))* } { $($($skipped: $value,)*)? });
    };
    (@named $model:ty, $message:ty, { $([$wire:ident $($renamed:ident)?] $field:ident ($($default:expr)?))* }
        { $($skipped:ident: $value:expr,)* }) => {
        impl $crate::Convert<$message> for $model {
            fn to_proto(&self) -> $message {
                type Message = $message;
                let Self { $($field,)* $($skipped: _,)* } = self;
                Message { $($wire: message!(@encode $field $(, $default)?),)* }
            }

            fn from_proto(message: $message) -> Result<Self, $crate::DecodeError> {
                type Message = $message;
                let Message { $($wire,)* } = message;
                Ok(Self { $($field: message!(@decode $wire $(, $default)?),)* $($skipped: $value,)* })
            }
        }
        nested!($model => $message);
    };
    (@encode $field:ident) => { $crate::Convert::to_proto($field) };
    (@encode $field:ident, $default:expr) => { Some($crate::Convert::to_proto($field)) };
    (@decode $wire:ident) => { $crate::convert::field(stringify!($wire), $wire)? };
    (@decode $wire:ident, $default:expr) => {
        match $wire {
            Some(value) => $crate::convert::field(stringify!($wire), value)?,
            None => $default,
        }
    };
}

/// Lets a type with a handwritten conversion to a message be a field of other messages.
macro_rules! nested {
    ($model:ty => $message:ty) => {
        impl $crate::Convert<Option<$message>> for $model {
            fn to_proto(&self) -> Option<$message> {
                Some(<Self as $crate::Convert<$message>>::to_proto(self))
            }

            fn from_proto(message: Option<$message>) -> Result<Self, $crate::DecodeError> {
                <Self as $crate::Convert<$message>>::from_proto(message.unwrap_or_default())
            }
        }
    };
}

/// Converts an enum without data to and from the `i32` of an enum field. Variants have the same names on both sides, and the
/// protobuf enum also has `Unspecified`, which is an error unless a default is given.
///
/// ```text
/// enumeration! { Protocol => api::Protocol { Tcp, Udp } default Tcp }
/// ```
macro_rules! enumeration {
    ($model:ty => $wire:ty { $($variant:ident),* $(,)? } $(default $default:ident)?) => {
        impl $crate::Convert<i32> for $model {
            fn to_proto(&self) -> i32 {
                type Wire = $wire;
                i32::from(match self { $(Self::$variant => Wire::$variant,)* })
            }

            fn from_proto(number: i32) -> Result<Self, $crate::DecodeError> {
                type Wire = $wire;
                match Wire::try_from(number) {
                    $(Ok(Wire::$variant) => Ok(Self::$variant),)*
                    Ok(Wire::Unspecified) => unset!($(Self::$default)?),
                    Err(_) => Err($crate::DecodeError::new(format_args!("unknown enum value {number}"))),
                }
            }
        }
    };
}

/// Converts an enum with data to and from a message whose only field is a `oneof`.
///
/// ```text
/// oneof! { Mode => api::Mode, kind: api::mode::Kind {
///     Global,                                         // the case is `Empty`
///     Index(index),                                   // the case is the converted value
///     Job { completions, limit as limit_ms } in api::mode::Job,
/// } default Mode::default() }                         // without a default, an unset `oneof` is an error
/// ```
macro_rules! oneof {
    ($model:ty => $message:ty, $oneof:ident: $case:ty {
        $($variant:ident $(($inner:ident))? $({ $($field:ident $(as $wire:ident)?),* $(,)? } in $fields:ty)?),* $(,)?
    } $(default $default:expr)?) => {
        impl $crate::Convert<$message> for $model {
            fn to_proto(&self) -> $message {
                type Message = $message;
                type Case = $case;
                let case = match self {
                    $(Self::$variant $(($inner))? $({ $($field),* })? => Case::$variant(
                        oneof!(@encode $(($inner))? $({ $([$($wire)? $field] $field)* } $fields)?)
                    ),)*
                };
                Message { $oneof: Some(case) }
            }

            fn from_proto(message: $message) -> Result<Self, $crate::DecodeError> {
                type Message = $message;
                type Case = $case;
                let Message { $oneof: case } = message;
                match case {
                    $(Some(Case::$variant(payload)) => {
                        oneof!(@decode payload $variant $(($inner))? $({ $([$($wire)? $field] $field)* } $fields)?)
                    })*
                    None => unset!($($default)?),
                }
            }
        }
        nested!($model => $message);
    };
    (@encode) => { $crate::api::Empty {} };
    (@encode ($inner:ident)) => { $crate::Convert::to_proto($inner) };
    (@encode { $([$wire:ident $($renamed:ident)?] $field:ident)* } $fields:ty) => {{
        type Fields = $fields;
        Fields { $($wire: $crate::Convert::to_proto($field),)* }
    }};
    (@decode $payload:ident $variant:ident) => {{
        let $crate::api::Empty {} = $payload;
        Ok(Self::$variant)
    }};
    (@decode $payload:ident $variant:ident ($inner:ident)) => {
        $crate::convert::field(stringify!($inner), $payload).map(Self::$variant)
    };
    (@decode $payload:ident $variant:ident { $([$wire:ident $($renamed:ident)?] $field:ident)* } $fields:ty) => {{
        type Fields = $fields;
        let Fields { $($wire,)* } = $payload;
        Ok(Self::$variant { $($field: $crate::convert::field(stringify!($wire), $wire)?,)* })
    }};
}

/// Converts a list to and from a message with the field `items`, for places in which a field cannot be `repeated`.
macro_rules! list {
    ($item:ty => $message:ty) => {
        impl $crate::Convert<$message> for Vec<$item> {
            fn to_proto(&self) -> $message {
                type Message = $message;
                Message {
                    items: $crate::Convert::to_proto(self),
                }
            }

            fn from_proto(message: $message) -> Result<Self, $crate::DecodeError> {
                $crate::convert::field("items", message.items)
            }
        }
    };
}

/// The result of decoding an enum or `oneof` that is not set.
macro_rules! unset {
    () => {
        Err($crate::DecodeError::new("is required"))
    };
    ($default:expr) => {
        Ok($default)
    };
}

/// Converts types to and from strings with `Display` and `FromStr`.
macro_rules! text {
    ($($model:ty),* $(,)?) => {$(
        impl $crate::Convert<String> for $model {
            fn to_proto(&self) -> String {
                self.to_string()
            }

            fn from_proto(text: String) -> Result<Self, $crate::DecodeError> {
                text.parse().map_err($crate::DecodeError::new)
            }
        }
    )*};
}
