//! Roles and limits, judged by what a spec really gets.
