//! Users' text in terminals, and `cp`.
