package hook

import "context"

type keepSettingsKey struct{}

// KeepStoredSettings returns a ctx with which Setup and Shard do not record the store's Config. It is for tools,
// whose Config is not that of the application.
func KeepStoredSettings(ctx context.Context) context.Context {
	return context.WithValue(ctx, keepSettingsKey{}, true)
}

// KeepsStoredSettings reports whether ctx derives from KeepStoredSettings.
func KeepsStoredSettings(ctx context.Context) bool { return ctx.Value(keepSettingsKey{}) != nil }
