//! Reloads the configuration on SIGHUP or for the control socket, and applies the settings that need no restart.

use std::sync::Arc;

use arc_swap::ArcSwap;
use warren_config::{EffectiveConfig, Overlay};
use warren_server::{Logging, Node, Tls};

use crate::process::settings::{self, ServerArgs};

/// State needed to apply a changed configuration.
pub(crate) struct Reload {
    pub(crate) server: ServerArgs,
    /// The settings in effect.
    pub(crate) effective: Arc<ArcSwap<EffectiveConfig>>,
    pub(crate) logging: Arc<Logging>,
    pub(crate) tls: Option<Arc<Tls>>,
}

impl Reload {
    /// Reloads the configuration after SIGHUP.
    pub(crate) fn run(&self, node: &Node) {
        if let Err(reason) = self.apply(node, "SIGHUP") {
            tracing::error!(reason, "SIGHUP: invalid configuration, keeping the old one");
        }
    }

    /// Reloads the configuration with a value that later reloads keep. An invalid one is forgotten, because it would fail them too.
    pub(crate) fn override_setting(&mut self, node: &Node, overlay: Overlay) -> Result<(), String> {
        let before = self.server.overrides.clone();
        self.server.overrides.retain(|other| other.key != overlay.key);
        self.server.overrides.push(overlay);
        self.apply(node, "control socket").inspect_err(|_| self.server.overrides = before)
    }

    /// Reads the configuration and logs one line per changed key. An invalid configuration changes nothing.
    fn apply(&self, node: &Node, cause: &str) -> Result<(), String> {
        let (config, effective) = settings::for_server(&self.server)?;
        let mut current = EffectiveConfig::clone(&self.effective.load());
        let changes = current.changes(&effective);
        tracing::info!(changes = changes.len(), "{cause}: configuration reloaded");
        let is_changed = |key: &str| changes.iter().any(|change| change.key == key);
        let filter = is_changed("logging.filter").then_some(config.logging.filter.as_str());
        let exchange = is_changed("logging.exchange").then_some(config.logging.exchange.as_str());
        self.logging.set_filters(filter, exchange)?;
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
        Ok(())
    }
}
