package flow_test

import (
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
)

func TestActionRecordWithAnotherKindOfNameIsDamage(t *testing.T) {
	strictVariant(t, func(t *testing.T, s *rewindSaga) {
		s.begin(s.step("mail"), awaitParcel)
		_, err := s.client.Database(s.db).Collection("flow_checkpoints").UpdateOne(s.ctx(),
			bson.M{"_id.run": "r", "_id.name": "step mail"}, bson.M{"$set": bson.M{"kind": "action", "action": "charge"}})
		require.NoError(t, err)

		require.ErrorIs(t, s.e.CheckReplay(s.ctx(), "r"), mongostore.ErrDamaged)
	})
}
