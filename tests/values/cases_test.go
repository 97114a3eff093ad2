package values_test

import (
	"encoding/json"
	"fmt"
	"reflect"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/protobuf/proto"
)

// valueCase registers its workflows, and returns the checks to make once the engine runs, by the name of the path.
type valueCase func(f *fixture, name string) map[string]func(*testing.T)

func checkAllPaths(t *testing.T, cases map[string]valueCase) {
	f := newFixture(t)
	checks := map[string]map[string]func(*testing.T){}
	for name, c := range cases {
		checks[name] = c(f, name)
	}
	f.start(t)
	for name, byPath := range checks {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			for path, check := range byPath {
				t.Run(path, check)
			}
		})
	}
}

func arrives[T any](v T) valueCase { return arrivesAs(v, v) }

func arrivesAs[T any](v, want T) valueCase {
	return func(f *fixture, name string) map[string]func(*testing.T) {
		checks := map[string]func(*testing.T){}
		for _, p := range pathsOf[T, T](f, name, v) {
			checks[p.name] = func(t *testing.T) { p.requireArrives(t, want) }
		}
		return checks
	}
}

// refused expects an error that names the path inside v. What an earlier release has stored for v must still open.
func refused[T any](v T, pathInValue string) valueCase {
	return func(f *fixture, name string) map[string]func(*testing.T) {
		checks := map[string]func(*testing.T){}
		for _, p := range pathsOf[T, T](f, name, v) {
			checks[p.name] = func(t *testing.T) { p.requireRefuses(t, pathInValue) }
		}
		stored, err := json.Marshal(v)
		var opened T
		if err != nil || json.Unmarshal(stored, &opened) != nil || pathInValue == "" {
			return checks
		}
		for _, p := range pathsOf[json.RawMessage, T](f, name+", stored", stored) {
			if p.name == "snapshot" || p.name == "event" || p.name == "bus" || p.name == "signal" {
				checks["stored "+p.name] = func(t *testing.T) { p.requireArrives(t, opened) }
			}
		}
		return checks
	}
}

// onlySent expects v to arrive in another type, and to be refused wherever the library would decode it into its own.
func onlySent[T, Received any](v T, want Received) valueCase {
	return func(f *fixture, name string) map[string]func(*testing.T) {
		checks := map[string]func(*testing.T){}
		for _, p := range pathsOf[T, Received](f, name, v) {
			checks[p.name] = func(t *testing.T) {
				if p.isReadBack {
					p.requireRefuses(t, "")
				} else {
					p.requireArrives(t, want)
				}
			}
		}
		return checks
	}
}

func (p path[Received]) requireArrives(t *testing.T, want Received) {
	got, err := p.send(t)
	require.NoError(t, err)
	if message, ok := any(want).(proto.Message); ok {
		require.True(t, proto.Equal(message, any(got).(proto.Message)), "got %v", got)
	} else if at, ok := any(want).(time.Time); ok { // the zone's name depends on the machine
		require.Equal(t, at.Format(time.RFC3339Nano), any(got).(time.Time).Format(time.RFC3339Nano))
	} else if !reflect.DeepEqual(want, got) {
		require.Equal(t, fmt.Sprintf("%#v", want), fmt.Sprintf("%#v", got))
	}
}

func (p path[Received]) requireRefuses(t *testing.T, pathInValue string) {
	got, err := p.send(t)
	require.Error(t, err, "the value has arrived as %+v", got)
	field := p.field
	if pathInValue != "" {
		field += ".v" + pathInValue + ":"
	}
	require.ErrorContains(t, err, "mongostore: invalid "+field)
}
