package admin_test

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/admin"
)

func TestBlockageHasEveryConditionThatHolds(t *testing.T) {
	stuck, dead := &mongostore.Stuck{LastError: "down"}, []mongostore.DeadLetter{{Cause: "first"}, {Cause: "second"}}
	paused, retrying := mongostore.Summary{PausedAt: time.Unix(1, 0)}, mongostore.Summary{Status: "RETRYING"}
	for _, c := range []struct {
		in   mongostore.Inspection
		want admin.Blockage
	}{
		{},
		{mongostore.Inspection{Summary: paused}, admin.Blockage{IsPaused: true}},
		{mongostore.Inspection{Summary: retrying}, admin.Blockage{IsRetrying: true}},
		{mongostore.Inspection{Summary: paused, Stuck: stuck, Dead: dead}, admin.Blockage{IsPaused: true, Stuck: stuck, Dead: &dead[0]}},
	} {
		require.Equal(t, c.want, admin.BlockageOf(&c.in))
	}
}

func TestEndedWithFailedCall(t *testing.T) {
	for snapshot, want := range map[string]bool{
		`{"status":"FAILED","failed_steps":["ship"]}`:                                            true,
		`{"generation":1,"failed_steps":["ship"]}`:                                               true,
		`{"status":"FAILED","outcome":"a","failure":{"calls":[{"child":"c"}],"outcome":"a"}}`:    true,
		`{"status":"FAILED","outcome":"b","failure":{"calls":[{"child":"c"}],"outcome":"a"}}`:    false,
		`{"status":"CANCELLED","outcome":"a","failure":{"calls":[{"child":"c"}],"outcome":"a"}}`: false,
		`{"status":"FAILED"}`: false,
		`not JSON`:            false,
	} {
		require.Equal(t, want, admin.EndedWithFailedCall([]byte(snapshot)), snapshot)
	}
}
