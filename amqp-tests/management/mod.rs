//! Tests of the HTTP API: responses, permissions and errors.

mod access;
mod access_table;
mod connections;
mod failures;
mod fuzz;
mod http;
mod logins;
mod mqtt;
mod overview;
mod pagination;
mod pausing;
mod reading;
mod shovels;
mod topology;
mod users;
mod vhosts;
mod web_pages;
