package limits

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

func TestSlotsCountAsReusedQuicklyOnlyIfJustReused(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var admissions admissionTimes
		for range 1000 {
			admissions.recordAdmission()
			time.Sleep(5 * time.Millisecond)
		}
		require.Len(t, admissions, 2*maxAdmissionsPerPass)
		require.True(t, admissions.areSlotsReusedQuickly(10))
		require.False(t, admissions.areSlotsReusedQuickly(11))
		require.False(t, admissions.areSlotsReusedQuickly(5000))
	})
}
