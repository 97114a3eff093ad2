package main

import (
	"cmp"
	"context"
	"flag"
	"runtime"
	"runtime/debug"
	"time"
)

// buildVersion is the output of the version subcommand. Scripts depend on its JSON field names.
type buildVersion struct {
	Version     string    `json:"version"`            // of the module, or "(devel)" if the build did not record it
	Revision    string    `json:"revision,omitempty"` // the commit, if the program was built in a checkout
	CommittedAt time.Time `json:"committed_at,omitzero"`
	Modified    bool      `json:"modified,omitempty"` // the checkout had uncommitted changes
	Go          string    `json:"go"`
	Driver      string    `json:"driver,omitempty"`
}

func newBuildVersion(info *debug.BuildInfo) buildVersion {
	v := buildVersion{Version: cmp.Or(info.Main.Version, "(devel)"), Go: cmp.Or(info.GoVersion, runtime.Version())}
	for _, s := range info.Settings {
		switch s.Key {
		case "vcs.revision":
			v.Revision = s.Value
		case "vcs.time":
			v.CommittedAt, _ = time.Parse(time.RFC3339, s.Value) // an invalid time is left out
		case "vcs.modified":
			v.Modified = s.Value == "true"
		}
	}
	for _, module := range info.Deps {
		if module.Path == "go.mongodb.org/mongo-driver/v2" {
			v.Driver = cmp.Or(module.Replace, module).Version
		}
	}
	return v
}

func (v buildVersion) String() string {
	text := "mongostore " + v.Version + " (" + v.Go
	if v.Driver != "" {
		text += ", MongoDB driver " + v.Driver
	}
	if v.Revision != "" {
		text += ", commit " + v.Revision[:min(len(v.Revision), 12)]
	}
	if v.Modified {
		text += " with changes"
	}
	return text + ")"
}

var versionCmd = subcommand{
	name:          "version",
	defineFlags:   versionCommand,
	needsNoServer: true,
	summary:       "print the version of this program",
}

func versionCommand(*flag.FlagSet) commandFunc {
	return func(_ context.Context, a *app, _ []string) error { return a.printVersion() }
}

func (a *app) printVersion() error {
	info, _ := debug.ReadBuildInfo()
	v := newBuildVersion(cmp.Or(info, &debug.BuildInfo{}))
	if a.jsonOutput {
		return a.printJSON(v)
	}
	a.printf("%s\n", v)
	return nil
}
