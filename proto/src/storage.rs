//! Rules for volumes: their identity, lineage, owners, states and writers.

pub mod data;
pub mod data_choice;
pub mod directories;
pub mod hostnames;
pub mod image_volumes;
pub mod lineage;
pub mod restores;
pub mod standby;
pub mod volume_record;
pub mod volume_state;
pub mod volumes;
pub mod writers;
