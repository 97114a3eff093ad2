package codec

import (
	"reflect"
	"sync"
)

// ZeroExceptLocks zeroes the addressable struct v, including its unexported fields, but leaves its locks
// unchanged. Zeroing a held lock would crash the process when the lock is released.
//
// Locks are non-pointer fields, at any depth, of type sync.Mutex, RWMutex, Cond or WaitGroup, or of a type with Lock and Unlock methods and
// no exported fields. A sync.Once is not treated as a lock: it is reset, because the value that it initialized is zeroed too. It is reset
// even while its Do method is running.
func ZeroExceptLocks(v reflect.Value) {
	if !containsLock(v.Type()) {
		v.SetZero()
		return
	}
	zeroFieldsExceptLocks(v)
}

func zeroFieldsExceptLocks(v reflect.Value) {
	for i := range v.NumField() {
		zeroValueExceptLocks(v.Field(i))
	}
}

func zeroValueExceptLocks(v reflect.Value) {
	switch t := v.Type(); {
	case isLock(t):
	case !containsLock(t):
		reflect.NewAt(t, v.Addr().UnsafePointer()).Elem().SetZero() // SetZero on v itself would panic for an unexported field
	case t.Kind() == reflect.Array:
		for i := range v.Len() {
			zeroValueExceptLocks(v.Index(i))
		}
	default:
		zeroFieldsExceptLocks(v)
	}
}

var containsLockCache sync.Map // reflect.Type -> bool

// containsLock reports whether t is a lock or contains one by value. The result is cached per type.
func containsLock(t reflect.Type) bool {
	if t.Kind() != reflect.Struct && t.Kind() != reflect.Array {
		return isLock(t)
	}
	if holds, known := containsLockCache.Load(t); known {
		return holds.(bool)
	}
	holds := isLock(t)
	if t.Kind() == reflect.Array {
		holds = holds || t.Len() > 0 && containsLock(t.Elem())
	} else {
		for i := 0; i < t.NumField() && !holds; i++ {
			holds = containsLock(t.Field(i).Type)
		}
	}
	containsLockCache.Store(t, holds)
	return holds
}

func isLock(t reflect.Type) bool {
	switch {
	case t == reflect.TypeFor[sync.Cond]() || t == reflect.TypeFor[sync.WaitGroup]():
		return true
	case t.Size() == 0 || !reflect.PointerTo(t).Implements(reflect.TypeFor[sync.Locker]()):
		return false // a zero-size Locker is only a noCopy marker
	}
	return declaresMethod(t, findLock) && declaresMethod(t, findUnlock) && !hasExportedField(t)
}

func hasExportedField(t reflect.Type) bool {
	if t.Kind() != reflect.Struct {
		return false
	}
	for i := range t.NumField() {
		if t.Field(i).IsExported() {
			return true
		}
	}
	return false
}
