package flow_test

import (
	"encoding/json"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
)

// payOut reads a bill, and has it as an effect after the next wait.
func payOut[T any](s *rewindSaga) call {
	return func(c *flow.Context) error {
		bill, err := flow.WaitForSignal[T](c, "paid", 0)
		_, err = s.report(c, bill, err)
		return err
	}
}

func payOutRequest[T any](s *rewindSaga) call {
	return func(c *flow.Context) error {
		var bill T
		err := flow.Answer(c, "paid", 0, func(in T) bool { bill = in; return true })
		_, err = s.report(c, bill, err)
		return err
	}
}

// storedReadPart returns the field "read" of the checkpoint of the signal "paid".
func (s *rewindSaga) storedReadPart() any {
	var doc bson.M
	filter := bson.M{"_id.run": "r", "_id.name": "signal paid#1"}
	require.NoError(s.t, s.client.Database(s.db).Collection("flow_checkpoints").FindOne(s.ctx(), filter).Decode(&doc))
	return doc["read"]
}

func TestStrictRunIsBlockedIfItWouldLoseAMemberThatItHasRead(t *testing.T) {
	strictTest(t, func(t *testing.T, s *rewindSaga) {
		s.begin(payOut[centsBill](s))
		s.sendJSON("paid", `{"Cents":4200,"Other":1}`)
		s.drain(s.e)
		require.Equal(t, `{"Cents":4200}`, s.storedReadPart())
		require.NoError(t, s.e.CheckReplay(s.ctx(), "r"))

		s.deploy(payOut[renamedBill](s))
		require.ErrorContains(t, s.e.CheckReplay(s.ctx(), "r"), lostCents)
		s.signal("shipped")
		s.requireBlocked("the checkpoint signal paid#1 " + lostCents)

		s.deploy(payOut[taggedBill](s))
		s.advance(time.Minute)
		s.requireOutcome("DONE", "{4200}")
	})
}

func TestStrictChecksWhatARunHasReadFromARequestAndAfterARewind(t *testing.T) {
	strictVariant(t, func(t *testing.T, s *rewindSaga) {
		s.begin(payOutRequest[centsBill](s), awaitParcel)
		s.storeRequest("paid", centsBill{4200})
		s.signal("shipped")
		require.Equal(t, true, s.storedReadPart(), "the checkpoint has one copy of a payload that was read whole")
		s.rewind("step {4200}")

		s.deploy(payOutRequest[renamedBill](s), awaitParcel)
		s.proceed()

		s.requireBlocked(lostCents, "{4200}")
	})
}

// unencodableBill can only be received.
type unencodableBill struct {
	Cents int
	Done  func()
}

func TestStrictSkipsASignalWithoutAReadPart(t *testing.T) {
	type first struct {
		code     func(*rewindSaga) call
		isStrict bool
	}
	strictCases(t, map[string]first{
		"any": {payOut[any], true}, "RawMessage": {payOut[json.RawMessage], true}, "unencodable": {payOut[unencodableBill], true},
		"read without Strict": {payOut[centsBill], false},
	}, func(t *testing.T, s *rewindSaga, tc first) {
		s.opts.Strict = tc.isStrict
		s.begin(tc.code(s))
		s.sendJSON("paid", `{"Cents":4200,"Amount":7}`)
		s.drain(s.e)
		require.Nil(t, s.storedReadPart())

		s.opts.Strict = true
		s.deploy(payOut[renamedBill](s))
		s.signal("shipped")
		s.requireNoAlert("DONE", "{7}")
	})
}

func TestSignalChecksWorkWithACodec(t *testing.T) {
	strictVariant(t, func(t *testing.T, s *rewindSaga) {
		codec := newSealingCodec(t, 1)
		deploy := func(calls ...call) {
			s.deployOn(s.engineOn(s.client, mongostore.Config{Clock: s.clock, Codec: codec}, s.opts), calls...)
			s.advance(time.Minute)
		}
		deploy(guardSignals(), payOut[renamedBill](s))
		start(s.fixture, s.w, "r", 0)
		require.NoError(t, s.e.Signal(s.ctx(), "r", "paid", centsBill{4200}, ""))
		s.drain(s.e)
		require.Equal(t, lostCents, s.describe(s.e, "r").RejectedSignals[0].Error)

		deploy(guardSignals(), payOut[centsBill](s))
		require.IsType(t, bson.Binary{}, s.storedReadPart())
		require.NotContains(t, fmt.Sprintf("%s", s.storedReadPart()), "Cents")

		deploy(guardSignals(), payOut[renamedBill](s))
		s.signal("shipped")
		s.requireBlocked("the checkpoint signal paid#1 " + lostCents)
	})
}

func TestRemovingAFieldThatThePayloadLackedBlocksNoRun(t *testing.T) {
	strictVariant(t, func(t *testing.T, s *rewindSaga) {
		type billWithAddress struct {
			Cents   int
			Address struct{ City string }
		}
		s.begin(payOut[billWithAddress](s))
		s.sendJSON("paid", `{"Cents":4200}`)
		s.drain(s.e)

		s.deploy(payOut[centsBill](s))
		s.signal("shipped")

		s.requireNoAlert("DONE", "{4200}")
	})
}
