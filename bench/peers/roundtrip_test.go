package main

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"
)

// fakeWriter is a server whose writes take a round trip, except for the tenth.
type fakeWriter struct {
	server
	tenthTime time.Duration
	err       error
}

func (fakeWriter) recreateDatabase(context.Context, string) (string, error) { return "", nil }

func (f fakeWriter) openRawWriter(context.Context, string) (func(context.Context) error, func(), error) {
	writes := 0
	return func(context.Context) error {
		writes++
		if writes == 10 {
			time.Sleep(f.tenthTime)
			return f.err
		}
		time.Sleep(memberRoundTrip)
		return nil
	}, func() {}, nil
}

func TestEveryWriteMustTakeARoundTrip(t *testing.T) {
	for _, tc := range []struct {
		name    string
		server  fakeWriter
		isValid bool
	}{
		{"exactly a round trip", fakeWriter{tenthTime: memberRoundTrip}, true},
		{"one slow write", fakeWriter{tenthTime: time.Second}, true},
		{"one fast write", fakeWriter{tenthTime: memberRoundTrip - time.Microsecond}, false},
		{"one failed write", fakeWriter{tenthTime: memberRoundTrip, err: errors.New("not primary")}, false},
	} {
		synctest.Test(t, func(t *testing.T) {
			err := checkReplicatedWrites(t.Context(), tc.name, tc.server)
			if (err == nil) != tc.isValid {
				t.Errorf("%s: got %v", tc.name, err)
			}
		})
	}
}
