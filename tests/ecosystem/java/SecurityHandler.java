package org.eclipse.jetty.security;

import org.eclipse.jetty.server.Handler;

/**
 * Placeholder for the one class of jetty-security 12 that Kafka Connect's REST server loads. The wheel that has
 * Connect's jars lacks that version, and Connect never creates a security handler.
 */
public abstract class SecurityHandler extends Handler.Wrapper {}
