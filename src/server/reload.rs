//! Reloads the configuration on SIGHUP and applies the settings that need no restart.

use std::sync::Arc;

use arc_swap::ArcSwap;
use warren_config::EffectiveConfig;
use warren_node::{Logging, Node, Tls};

use crate::server::settings::{self, ServerArgs};

/// State needed to apply a changed configuration.
pub(crate) struct Reload {
    pub(crate) server: ServerArgs,
    /// The settings in effect.
    pub(crate) effective: Arc<ArcSwap<EffectiveConfig>>,
    pub(crate) logging: Arc<Logging>,
    pub(crate) tls: Option<Arc<Tls>>,
}

impl Reload {
    /// Reloads the configuration and logs one line per changed key. An invalid configuration changes nothing.
    pub(crate) fn run(&self, node: &Node) {
        let (config, effective) = match settings::for_server(&self.server) {
            Ok(read) => read,
            Err(reason) => {
                return tracing::error!(reason, "SIGHUP: invalid configuration, keeping the old one");
            }
        };
        let mut current = EffectiveConfig::clone(&self.effective.load());
        let changes = current.changes(&effective);
        tracing::info!(changes = changes.len(), "SIGHUP: configuration reloaded");
        let is_changed = |key: &str| changes.iter().any(|change| change.key == key);
        let filter = is_changed("logging.filter").then_some(config.logging.filter.as_str());
        let exchange = is_changed("logging.exchange").then_some(config.logging.exchange.as_str());
        if let Err(reason) = self.logging.set_filters(filter, exchange) {
            return tracing::error!(reason, "SIGHUP: invalid configuration, keeping the old one");
        }
        for change in &changes {
            let (key, from_to) = (&change.key, &change.from_to);
            if change.is_reloadable {
                tracing::info!(key, from_to, "setting changed");
            } else {
                tracing::warn!(
                    key,
                    from_to,
                    "setting changed in the configuration, takes effect after a restart"
                );
            }
        }
        current.apply_reloadable(&effective);
        self.effective.store(Arc::new(current));
        node.reconfigure(config);
        if let Some(tls) = &self.tls {
            tls.reload().log();
        }
    }
}
